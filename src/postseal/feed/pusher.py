"""Pushes the subscriptions that have a webhook: lease, read a batch, send it, settle (protocol section 10).

Only the lease holder pushes. The lease token is also the subscription's reader token, so a later lease and an
operator's seek both fence the pusher. The cursor passes an item only after a 2xx, and there is no attempt limit.
"""

import asyncio
import math
import random
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Collection, Mapping
from functools import partial
from http import HTTPStatus
from typing import Final, Literal, LiteralString, NamedTuple
from uuid import UUID, uuid4, uuid5

import msgspec
from msgspec import Struct, structs

from postseal import tracing
from postseal.database import arrays
from postseal.database.exchange import Statement
from postseal.database.pool import Connection, Database
from postseal.database.transaction import read_rows
from postseal.delivery.destination_secrets import Targets
from postseal.delivery.push.http import PushRequest, Sender
from postseal.delivery.reports import Reports
from postseal.delivery.schedule import MIN_SCAN_GAP_S, QUICK_IN_A_ROW, QUICK_S
from postseal.delivery.worker import SETTLE_EVERY_S
from postseal.errors import TenantFenced, Unavailable
from postseal.feed.events import CLOUDEVENTS, PAGE_BYTES, FeedItem, FeedReader, Selection, encode_cloudevents
from postseal.limits import metered, pause_in_background
from postseal.logs import log_error, logging_errors
from postseal.registry.feed import FeedKey
from postseal.rules.delivery import MAX_RETRY_AFTER_S, UNREACHABLE, AttemptResult, Backoff, Code
from postseal.settings import Settings
from postseal.tasks import wait_until_set, watching

MAX_PUSHES: Final = 64
MAX_TENANT_PUSHES: Final = 4
"""Concurrent pushes of healthy webhooks. Both limits protect the database, so they omit requests in flight."""
MAX_IN_FLIGHT: Final = 1024
"""Includes pushes that wait for a response. A tenant can start a push only while it uses fewer than remain free."""
MAX_BATCHES: Final = 128
"""Maximum full batches in memory. To enforce this, a large batch counts as several pushes in flight."""
SCAN_ROWS: Final = 64
"""A scan returns up to this many webhooks even of a single tenant. They start as room becomes free."""
MAX_SKIPPED: Final = 1_000
"""The most webhooks that a process leaves to other processes after a local fault."""
RELEASE_TIMEOUT_S: Final = 1.0
DRAIN_S: Final = 1.0
"""How long a webhook with a backlog continues before it competes with the other webhooks again."""
BACKOFF: Final = Backoff(base_s=1.0, cap_s=300.0)
HALVING_FAILURES: Final = 3
"""From this number of failures on, each failure halves the batch. A smaller batch has another `webhook-id`."""
OUTAGE_FAILURES: Final = 8
"""Replaces HALVING_FAILURES while the receiver is down or throttles. This many failures take about two minutes."""
RETRY_GROWTH: Final = 4
"""The factor by which a batch grows after a failure that its size did not cause. Otherwise it grows by a tenth."""
OUTAGE_STATUSES: Final = (HTTPStatus.BAD_GATEWAY, HTTPStatus.SERVICE_UNAVAILABLE)
LIMIT_STATUSES: Final = (403, 420, 429, 503)
"""These can mean a rate limit even without `Retry-After`."""
NOT_SENT: Final = UNREACHABLE | {Code.TLS_FAILED, Code.SECRET_UNUSABLE}
"""The receiver has not seen the batch after these failures, so its size is not their cause."""


class DueWebhook(NamedTuple):
    """A webhook that is behind its feed, and neither leased nor backing off."""

    tenant: str
    stream: int
    state: Literal["healthy", "failing", "slow", "hanging"]
    """A request of QUICK_S or longer makes a webhook `slow`, or `hanging` if it is also failing."""


class WebhookLease(Struct, frozen=True):
    """A lease on one batch. The batch starts after `position`, and is limited by `batch_end` and `batch_items`."""

    tenant: str
    stream: int
    project: str
    subscription: str
    token: UUID
    position: int
    batch: UUID
    batch_end: int
    batch_items: int
    failures: int
    url: str
    format: str
    envelopes: bool
    device: str | None
    kind: str | None
    was_failing: bool
    slowness: int
    secret_ids: str
    """Changes with each rotation, so that no batch is signed with outdated secrets from the cache."""

    def __repr__(self) -> str:
        return f"WebhookLease({self.stream})"  # keeps the URL out of logs


class Pusher:
    """Pushes due webhooks as the delivery role, at most `limit` at a time. Several pushers can run concurrently."""

    def __init__(self, database: Database, sender: Sender, targets: Targets, settings: Settings, limit: int) -> None:
        self._database = database
        self._sender = sender
        self._targets = targets
        self._settings = settings
        self._limit = limit
        self._lease_s = max(settings.lease_s, 2 * settings.send_timeout_s)
        self._running: dict[asyncio.Task[None], DueWebhook] = {}
        self._waiting: dict[int, int] = {}  # The body size of each request in flight, by stream.
        # By stream: when this process may retry a webhook after a local fault. Infinity while the webhook is not due.
        self._skip_until_s: dict[int, float] = {}
        self._wake = asyncio.Event()
        self._has_unstarted = False  # Whether a due webhook may be waiting for room.
        self._reports = Reports()
        self.totals = Counter[str]()
        """Requests by result: `delivered` or `failed`."""

    async def run(self, stop: asyncio.Event) -> None:
        """Run until `stop` is set. Batches in flight then get `stop_grace_s`. Errors are logged and retried."""
        scheduling = asyncio.create_task(self._schedule(stop))
        try:
            with watching(scheduling):
                await stop.wait()
            scheduling.cancel()
            await asyncio.wait([scheduling, *self._running], timeout=self._settings.stop_grace_s)
        finally:
            for task in (scheduling, *self._running):
                task.cancel()
            await asyncio.wait([scheduling, *self._running])
            self._reports.flush()

    async def _schedule(self, stop: asyncio.Event) -> None:
        while not stop.is_set():
            self._wake.clear()
            began_s, unstarted = time.monotonic(), list[DueWebhook]()
            with logging_errors("webhooks_not_read"):
                find = partial(find_due, extra=len(self._skip_until_s))  # Skipped webhooks must not hide others.
                due = self._skip_after_fault(await self._database.exchange(find, tenant=None))
                unstarted = self._start(due, stop)[:SCAN_ROWS]
                # A scan may return only a few webhooks of each tenant and state, so a full page may hide more.
                has_full_page = max(Counter((d.tenant, d.state) for d in due).values(), default=0) >= MAX_TENANT_PUSHES
                self._has_unstarted = has_full_page or bool(unstarted)
            # Each finished push sets `_wake`, but a scan reads all webhooks. So pause between scans.
            # Meanwhile, start the webhooks that the last scan found.
            pause_s = min(4 * (time.monotonic() - began_s), MIN_SCAN_GAP_S)
            scan_at_s, was_woken = time.monotonic() + pause_s, False
            while unstarted and time.monotonic() < scan_at_s:
                if not await wait_until_set(self._wake, scan_at_s - time.monotonic()):
                    break
                self._wake.clear()
                unstarted, was_woken = self._start(unstarted, stop), True
            await asyncio.sleep(scan_at_s - time.monotonic())
            if not was_woken:
                await wait_until_set(self._wake, max(0.0, self._settings.poll_s - pause_s))

    def _start(self, due: list[DueWebhook], stop: asyncio.Event) -> list[DueWebhook]:
        """Start as many due webhooks as the concurrency limits allow. Return the webhooks that must still wait."""
        for webhook in choose(due, self._running.values(), self._waiting, self._limit):
            task = asyncio.create_task(self._drain(webhook, stop))
            self._running[task] = webhook
            task.add_done_callback(self._running.pop)
            task.add_done_callback(lambda _: self._wake.set())
        running = {each.stream for each in self._running.values()}
        return [each for each in due if each.stream not in running]

    def _skip_after_fault(self, due: list[DueWebhook]) -> list[DueWebhook]:
        """Leave a webhook to the other processes after a local fault, until it has stayed due for two polls."""
        now_s, streams = time.monotonic(), {each.stream for each in due}
        for stream, until_s in self._skip_until_s.items():
            is_due = stream in streams
            self._skip_until_s[stream] = min(until_s, now_s + 2 * self._settings.poll_s) if is_due else math.inf
        return [each for each in due if self._skip_until_s.get(each.stream, now_s) <= now_s]

    def _note_fault(self, stream: int, *, is_local: bool) -> None:
        if len(self._skip_until_s) >= MAX_SKIPPED:  # Some of these webhooks may have been deleted.
            self._skip_until_s.clear()
        if is_local:
            self._skip_until_s[stream] = math.inf
        else:
            self._skip_until_s.pop(stream, None)

    async def _drain(self, webhook: DueWebhook, stop: asyncio.Event) -> None:
        until_s = time.monotonic() + DRAIN_S
        try:
            while not stop.is_set() and await self._push(webhook) and time.monotonic() < until_s:
                if len(self._running) > MAX_BATCHES // 2:  # Let `choose` check the memory for the next batch.
                    break
        except Exception as error:  # noqa: BLE001 - a lease expires, and the batch is sent again
            log_error("webhook_not_pushed", error, tenant=webhook.tenant)
            await wait_until_set(stop, self._settings.poll_s)

    async def once(self) -> int:
        """Push one batch for each webhook that `choose` selects, and return their number. Raises Unavailable."""
        due = await self._database.exchange(find_due, tenant=None)
        try:
            return sum(await asyncio.gather(*map(self._push, choose(due, [], limit=self._limit))))
        finally:
            self._reports.flush()

    async def _push(self, webhook: DueWebhook) -> bool:
        """Attempt one batch. Returns False if the webhook is no longer due."""
        await pause_in_background(webhook.tenant)
        return await metered(self._attempt(webhook), lambda: webhook.tenant)

    async def _attempt(self, webhook: DueWebhook) -> bool:
        tenant, token, lease_ends_s = webhook.tenant, uuid4(), asyncio.get_running_loop().time() + self._lease_s
        release_lease = partial(release, webhook=webhook, token=token)
        try:
            claim_lease = partial(claim, webhook=webhook, lease_s=self._lease_s, token=token)
            lease = await self._database.transact(claim_lease, tenant=tenant)
        except Unavailable:  # The claim may have committed.
            await self._end_lease(release_lease, tenant, lease_ends_s)
            raise
        if lease is None:
            return False
        feed, selection = FeedKey(tenant, lease.project), Selection(lease.device, lease.kind)
        reader = FeedReader(self._database, feed, selection, with_envelopes=lease.envelopes)
        send_by_s = lease_ends_s - self._settings.send_timeout_s  # The receiver gets its full time within the lease.
        positions, is_counted = list[int](), True
        try:
            async with asyncio.timeout_at(send_by_s):
                page = await reader.read(lease.position, limit=lease.batch_items)
                # A `trimmed` item also covers all earlier positions, so it is kept even beyond `batch_end`.
                items = [item for item in page.items if item.position <= lease.batch_end or item.type == "trimmed"]
                positions = [item.position for item in items]
                request = await self._sign(lease, items) if items else None
            reached = max([min(page.next, lease.batch_end), *positions])
            del page, items  # `choose` counts only the memory of the request's body.
            result = AttemptResult(Code.SECRET_UNUSABLE if positions else None)
            if request:
                if asyncio.get_running_loop().time() > send_by_s:  # Signing can overrun the timeout above.
                    raise TimeoutError
                began_s = time.monotonic()
                async with asyncio.timeout_at(lease_ends_s):
                    result = await self._send(lease, request, [reader.traceparents.get(each) for each in positions])
                is_slow = time.monotonic() - began_s >= QUICK_S
                lease = structs.replace(lease, slowness=QUICK_IN_A_ROW if is_slow else max(0, lease.slowness - 1))
        except asyncio.CancelledError:  # The process stops. Release the lease, so that another can take over.
            with logging_errors("webhook_not_pushed", tenant=tenant):
                async with asyncio.timeout(RELEASE_TIMEOUT_S):
                    await self._database.transact(release_lease, tenant=tenant)
            raise
        except Exception as error:  # noqa: BLE001 - the webhook backs off and shows as failing
            log_error("webhook_not_pushed", error, tenant=tenant)
            reached, result = lease.position, AttemptResult(Code.SENDER_FAILED)
            is_counted = not isinstance(error, Unavailable)
        if positions:
            self._note_fault(lease.stream, is_local=result.ours or result.code is Code.SECRET_UNUSABLE)
        record = partial(
            settle, lease=lease, result=result, items=len(positions), reached=reached, is_counted=is_counted
        )
        pause_ends_s = asyncio.get_running_loop().time() + min(result.retry_after_s or 0.0, MAX_RETRY_AFTER_S)
        self._report(lease, result, is_failing=await self._end_lease(record, tenant, max(lease_ends_s, pause_ends_s)))
        return True

    def _report(self, lease: WebhookLease, result: AttemptResult, *, is_failing: bool | None) -> None:
        """Log a change of the webhook's state. `is_failing` is the result of `settle`."""
        path = f"{lease.tenant}/{lease.project}/subscription/{lease.subscription}"
        waits_after_413 = result.status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE and result.retry_after_s
        if is_failing not in (None, lease.was_failing):
            self._reports.add("failing" if is_failing else "recovered", path, result.code)
        elif is_failing is False and (result.throttled or waits_after_413):
            self._reports.add("paused", path, result.code)

    async def _end_lease[T](self, work: Callable[[Connection], Awaitable[T]], tenant: str, until_s: float) -> T:
        """Retry `work` until `until_s`. Giving up would leave the webhook leased, and forget a `Retry-After`."""
        while True:
            try:
                return await self._database.transact(work, tenant=tenant)
            except Unavailable as error:
                if isinstance(error, TenantFenced) or asyncio.get_running_loop().time() >= until_s:
                    raise
            await asyncio.sleep(SETTLE_EVERY_S)

    async def _sign(self, lease: WebhookLease, items: list[FeedItem]) -> PushRequest | None:
        """Encode and sign a batch, pausing while the tenant is busy. Returns None if no secret is usable."""
        feed, name = FeedKey(lease.tenant, lease.project), lease.subscription
        target = (await self._targets.get(feed.tenant, {lease.stream: lease.secret_ids})).get(lease.stream)
        if target is None or target.fault:
            return None
        await pause_in_background(lease.tenant)
        if lease.format == "cloudevents":
            body, media_type = encode_cloudevents(feed, items), CLOUDEVENTS
        else:
            body = msgspec.json.encode(feed._asdict() | {"subscription": name, "items": items})
            media_type = "application/json"
        # A receiver may drop a repeated id, so a batch that has changed its size must get another id.
        webhook_id = uuid5(lease.batch, f"{items[0].position}-{items[-1].position}")
        request = PushRequest(webhook_id, *feed, name, lease.url, body, target.secrets, lease.failures + 1, media_type)
        return await structs.replace(request, is_webhook=True).sign(time.time())

    async def _send(self, lease: WebhookLease, request: PushRequest, commits: list[str | None]) -> AttemptResult:
        with tracing.span("webhook", "CLIENT", commits):
            tracing.describe(tenant=lease.tenant, project=lease.project, subscription=lease.subscription)
            tracing.describe(events=len(commits), attempt=request.attempt)
            self._waiting[lease.stream] = len(request.body)
            if self._has_unstarted:
                self._wake.set()
            try:
                result = await self._sender.send(request)
            finally:
                self._waiting.pop(lease.stream, None)
            tracing.describe({"http.response.status_code": result.status}, error=result.code)
        self.totals["delivered" if result.delivered else "failed"] += 1
        return result


def choose(
    due: list[DueWebhook], running: Collection[DueWebhook], waiting: Mapping[int, int] = {}, limit: int = MAX_IN_FLIGHT
) -> list[DueWebhook]:
    """Return the webhooks to start, in the order of `due`. `waiting` has the body sizes of the requests in flight.

    A push counts as a full batch until its request is sent.
    """
    active = {each.stream: each for each in running}
    full, in_flight = math.ceil(limit / MAX_BATCHES), Counter[str]()
    pushes = defaultdict[str, Counter[str]](Counter)  # by state and tenant

    def count(push: DueWebhook, body_bytes: int | None = None) -> None:
        weight = min(full, math.ceil(full * body_bytes / PAGE_BYTES)) if body_bytes else full
        in_flight[push.tenant] += weight
        pushes[push.state][push.tenant] += weight if push.state in ("slow", "hanging") else not body_bytes

    for each in running:
        count(each, waiting.get(each.stream))
    for each in due:
        own, total = pushes[each.state][each.tenant], pushes[each.state].total()
        slow = pushes["slow"] + pushes["hanging"]
        has_room = {
            "healthy": own < MAX_TENANT_PUSHES and total < MAX_PUSHES,
            "failing": own < MAX_TENANT_PUSHES // 2 and total < MAX_PUSHES // 2,
            "slow": slow[each.tenant] < limit // 2 - slow.total(),
            "hanging": slow[each.tenant] < limit // 2 - slow.total() and own < limit // 4 - total,
        }[each.state]
        if has_room and each.stream not in active and in_flight[each.tenant] < limit - in_flight.total():
            active[each.stream] = each
            count(each)
    return list(active.values())[len(running) :]


# A seek replaces the cursor's token, which ends the backoff, unless a rate limit may have caused it. The lease stays.
# A claim in the future means that the database's clock was set back. No setting or receiver can make a lease or a retry
# wait for more than an hour.
IS_DUE: LiteralString = """
c.position < f.head AND (
    (w.leased_until > now()) IS NOT TRUE
    AND (w.retry_at > now() AND (c.reader = w.token OR w.is_throttled)) IS NOT TRUE
    OR w.claimed_at > clock_timestamp() + interval '1 minute'
    OR greatest(w.leased_until, w.retry_at) > clock_timestamp() + interval '61 minutes'
)
"""
# The longest time for which a webhook has been due. The caller replaces {scope} with a WHERE or LIMIT clause.
WEBHOOKS_OVERDUE: LiteralString = """
SELECT greatest(extract(epoch FROM clock_timestamp() - min(
           greatest(r.appended_at, w.claimed_at, w.leased_until, w.retry_at)
       )), 0)::float8 AS overdue_s
FROM (SELECT * FROM webhooks {scope}) AS w
CROSS JOIN LATERAL (
    SELECT c.position FROM subscription_cursors c
    WHERE (c.tenant, c.project, c.subscription) = (w.tenant, w.project, w.subscription) LIMIT 1
) AS c
CROSS JOIN LATERAL (
    SELECT r.appended_at FROM feed_ranges r
    WHERE r.tenant = w.tenant AND r.project = w.project AND r.last_position > c.position
    ORDER BY r.last_position LIMIT 1
) AS r
"""
# The subqueries force one index probe per webhook. With joins, missing statistics can make the plan quadratic.
FIND_DUE: LiteralString = """
WITH ranked AS (
    SELECT tenant, w.stream, state, w.claimed_at, is_due,
           max(w.claimed_at) OVER (PARTITION BY tenant, state) AS tenant_claimed_at,
           row_number() OVER (PARTITION BY tenant, state, is_due ORDER BY w.claimed_at) AS ordinal
    FROM webhooks w
    CROSS JOIN LATERAL (
        SELECT c.position, c.reader FROM subscription_cursors c
        WHERE (c.tenant, c.project, c.subscription) = (w.tenant, w.project, w.subscription) LIMIT 1
    ) AS c
    CROSS JOIN LATERAL (SELECT f.head FROM feeds f WHERE (f.tenant, f.project) = (w.tenant, w.project) LIMIT 1) AS f
    CROSS JOIN LATERAL (
        SELECT {is_due},
               CASE WHEN w.failing_since IS NULL THEN CASE WHEN w.slowness > 0 THEN 'slow' ELSE 'healthy' END
                    WHEN w.slowness > 0 THEN 'hanging' ELSE 'failing' END
    ) AS d (is_due, state)
), due AS (
    SELECT tenant, stream, state, ordinal, row_number() OVER (ORDER BY ordinal, tenant_claimed_at, claimed_at) AS place
    FROM ranked WHERE is_due AND tenant NOT IN (SELECT tenant FROM fences)
)
SELECT tenant, stream, state FROM due WHERE ordinal <= %(per_tenant)s::bigint OR place <= %(rows)s::bigint
ORDER BY place
""".replace("{is_due}", IS_DUE)
_FIND_DUE = Statement(FIND_DUE)


async def find_due(connection: Connection, extra: int = 0) -> list[DueWebhook]:
    """Return up to MAX_TENANT_PUSHES + `extra` due webhooks of each tenant and state, and more to fill SCAN_ROWS.

    Tenants alternate, and the longest wait comes first.
    """
    find = _FIND_DUE(per_tenant=arrays.int8(MAX_TENANT_PUSHES + extra), rows=arrays.int8(SCAN_ROWS))
    return [DueWebhook(*row) for row in await read_rows(connection, find)]


# `batch` and `batch_end` stay until a request is accepted or an operator seeks. A retry therefore has no newer items,
# even after a crash and although the feed has grown. Every transaction locks the webhook before the cursor.
CLAIM: LiteralString = """
WITH due AS MATERIALIZED (
    SELECT tenant, project, subscription, c.position, f.head, s.device, s.kind, %(token)s::uuid AS token,
           w.batch IS NOT NULL AND c.reader = w.token AS is_retry
    FROM webhooks w
    JOIN subscription_cursors c USING (tenant, project, subscription)
    JOIN subscriptions s USING (tenant, project, subscription)
    JOIN feeds f USING (tenant, project)
    WHERE tenant = %(tenant)s AND w.stream = %(stream)s AND {is_due}
    FOR NO KEY UPDATE OF w, c
), fenced AS (
    UPDATE subscription_cursors c SET reader = d.token
    FROM due d WHERE (c.tenant, c.project, c.subscription) = (d.tenant, d.project, d.subscription)
)
UPDATE webhooks w
SET token = d.token, claimed_at = now(), leased_until = now() + make_interval(secs => %(lease_s)s), retry_at = NULL,
    failed_position = CASE WHEN is_retry THEN w.failed_position END,
    is_throttled = false, batch = CASE WHEN is_retry THEN w.batch ELSE gen_random_uuid() END,
    batch_end = CASE WHEN is_retry THEN w.batch_end ELSE d.head END
FROM due d WHERE w.tenant = %(tenant)s AND w.stream = %(stream)s
RETURNING w.tenant, w.stream, w.project, w.subscription, w.token, d.position, w.batch, w.batch_end, w.batch_items,
          w.failures, w.url, w.format, w.envelopes, d.device, d.kind, w.failing_since IS NOT NULL, w.slowness,
          ARRAY(SELECT secret FROM destination_secrets s WHERE (s.tenant, s.stream) = (w.tenant, w.stream))::text
""".replace("{is_due}", IS_DUE)


async def claim(connection: Connection, webhook: DueWebhook, lease_s: float, token: UUID) -> WebhookLease | None:
    """Lease a webhook if it is still due."""
    row = await (await connection.execute(CLAIM, webhook._asdict() | {"lease_s": lease_s, "token": token})).fetchone()
    return WebhookLease(*row) if row else None


# The token is not in the WHERE clause, so that the statement waits for a claim whose commit is not visible yet.
RELEASE: LiteralString = """
UPDATE webhooks SET leased_until = CASE WHEN token = %(token)s THEN NULL ELSE leased_until END
WHERE tenant = %(tenant)s AND stream = %(stream)s
"""


async def release(connection: Connection, webhook: DueWebhook, token: UUID) -> None:
    """End the lease with this token, if there is one. No failure is recorded."""
    await connection.execute(RELEASE, webhook._asdict() | {"token": token})


# A reduced batch size grows again with each full batch, but not for ten minutes after `too_large_at`.
# If a single item is accepted after a 403, a firewall was limiting the number of requests, so the full size returns.
ADVANCE: LiteralString = """
WITH released AS (
    UPDATE webhooks
    SET leased_until = NULL, batch = NULL, failures = 0, failing_since = NULL, last_code = NULL, last_status = NULL,
        failed_position = NULL, last_success_at = CASE WHEN %(items)s > 0 THEN now() ELSE last_success_at END,
        batch_items = CASE WHEN too_large_at BETWEEN now() - interval '10 minutes' AND now() THEN batch_items
                           WHEN failed_position IS NOT NULL AND last_status = 403 THEN max_items
                           ELSE least(max_items, greatest(batch_items, %(next_items)s)) END,
        slowness = %(slowness)s
    WHERE tenant = %(tenant)s AND stream = %(stream)s AND token = %(token)s
    RETURNING tenant, project, subscription, token
)
UPDATE subscription_cursors c SET position = %(reached)s, acknowledged_at = now()
FROM released r WHERE (c.tenant, c.project, c.subscription, c.reader) = (r.tenant, r.project, r.subscription, r.token)
"""
# A late failure of the previous URL says nothing about the new one. Locking the row keeps the URL until the commit.
RELEASE_IF_MOVED: LiteralString = """
UPDATE webhooks SET leased_until = CASE WHEN url = %(url)s THEN leased_until END
WHERE tenant = %(tenant)s AND stream = %(stream)s AND token = %(token)s
RETURNING url <> %(url)s
"""
# This does not set `too_large_at`, because one large event can reduce the batch to a single item.
# The 413 is recorded only if it causes a pause, so that the status explains the pause.
SHRINK: LiteralString = """
UPDATE webhooks
SET leased_until = NULL, batch_items = least(batch_items, %(items)s / 2),
    retry_at = now() + make_interval(secs => nullif(%(delay_s)s, 0)),
    last_code = CASE WHEN %(delay_s)s > 0 THEN %(code)s ELSE last_code END,
    last_status = CASE WHEN %(delay_s)s > 0 THEN %(status)s ELSE last_status END
WHERE tenant = %(tenant)s AND stream = %(stream)s AND token = %(token)s
"""
# Throttling does not mark the webhook as failing if the pause ends within ten minutes of the last accepted batch.
# A database fault marks the webhook as failing only if the previous attempt failed too. A 413 does not count.
# If `send-now` has reset `failures` during a retry, only the wait that the receiver requests applies.
BACK_OFF: LiteralString = """
UPDATE webhooks
SET leased_until = NULL, failures = failures + %(is_counted)s::int, last_code = %(code)s, last_status = %(status)s,
    slowness = %(slowness)s, is_throttled = %(is_throttled)s, failed_position = %(failed_position)s,
    failing_since = CASE WHEN %(is_briefly_throttled)s
                              AND last_success_at BETWEEN now() - make_interval(secs => 600 - %(delay_s)s) AND now()
                              OR NOT %(is_counted)s AND (last_code IS NULL OR last_status = 413)
                         THEN failing_since ELSE least(failing_since, now()) END,
    retry_at = now() + make_interval(
        secs => CASE WHEN failures = %(failures)s THEN %(delay_s)s ELSE nullif(%(requested_s)s, 0) END
    )
WHERE tenant = %(tenant)s AND stream = %(stream)s AND token = %(token)s AND leased_until IS NOT NULL
RETURNING failing_since IS NOT NULL
"""
# If the receiver is unavailable even for a single item, the full size returns. A limit on the number of requests would
# otherwise keep the batches tiny.
# The first halving of a full batch sets `too_large_at`, which keeps the batch small for ten minutes. The next resize
# clears `too_large_at`, because the size was then probably not the cause.
RESIZE: LiteralString = """
UPDATE webhooks
SET batch_items = CASE WHEN %(items)s > 1 THEN least(batch_items, %(items)s / 2)
                       WHEN %(is_unavailable)s THEN max_items ELSE batch_items END,
    too_large_at = CASE WHEN %(is_first_halving)s AND batch_items = %(items)s
                             AND (too_large_at BETWEEN now() - interval '10 minutes' AND now()) IS NOT TRUE
                        THEN now() END
WHERE tenant = %(tenant)s AND stream = %(stream)s
"""


def _may_blame_item(result: AttemptResult) -> bool:
    """Whether the batch's content may have caused a failure. A 403 counts, because a firewall may inspect the body."""
    is_rate_limit = result.throttled or (result.status in LIMIT_STATUSES and result.status != HTTPStatus.FORBIDDEN)
    return not (is_rate_limit or result.ours or result.code in (*NOT_SENT, Code.SENDER_FAILED))


async def settle(
    connection: Connection,
    lease: WebhookLease,
    result: AttemptResult,
    items: int,
    reached: int,
    *,
    is_counted: bool = True,
) -> bool | None:
    """Record an attempt with `items` items that ends at position `reached`. A lost lease changes nothing.

    A database fault is not counted: it gets the shortest delay, and changes neither the backoff nor the batch size.
    Returns whether the webhook is failing now, or None if the attempt was not recorded. The call is safe to repeat.
    """
    values = structs.asdict(lease) | {"items": items, "reached": reached, "code": result.code, "status": result.status}
    was_quick = lease.slowness < QUICK_IN_A_ROW
    if result.delivered:
        # If the receiver quickly accepts a batch that failed before, the size was not the cause. Random failures also
        # halve the batches, faster than growth by a tenth could restore them.
        is_quick_retry = was_quick and 0 < lease.failures < HALVING_FAILURES
        next_items = RETRY_GROWTH * items if is_quick_retry else items + 1 + items // 10
        await connection.execute(ADVANCE, values | {"next_items": next_items})
        return False
    if await (await connection.execute(RELEASE_IF_MOVED, values)).fetchone() == (True,):
        return None
    values["delay_s"] = values["requested_s"] = requested_s = min(result.retry_after_s or 0.0, MAX_RETRY_AFTER_S)
    if result.status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE and items > 1:
        return lease.was_failing if (await connection.execute(SHRINK, values)).rowcount else None

    failures = lease.failures + 1 if is_counted else 1
    values["is_counted"] = is_counted
    values["delay_s"] = max(requested_s, BACKOFF.delay_s(failures, random.random()))  # noqa: S311 - jitter
    values["is_throttled"] = result.throttled or result.status in LIMIT_STATUSES
    values["is_briefly_throttled"] = result.throttled and failures < OUTAGE_FAILURES
    values["failed_position"] = reached if items == 1 and _may_blame_item(result) else None
    row = await (await connection.execute(BACK_OFF, values)).fetchone()
    if row is None:
        return None

    # Any status can mean that the batch is too large. A slow 502 or 503 is probably a gateway's timeout, not an outage.
    is_too_many = result.status in (420, HTTPStatus.TOO_MANY_REQUESTS)  # A slow 420 or 429 is not a timeout.
    is_unavailable = is_too_many or (was_quick and (result.throttled or result.status in OUTAGE_STATUSES))
    halving_failures = OUTAGE_FAILURES if is_unavailable else HALVING_FAILURES
    if failures >= halving_failures and items > 0 and not (result.ours or result.code in NOT_SENT):
        values |= {"is_unavailable": is_unavailable, "is_first_halving": failures == halving_failures and items > 1}
        await connection.execute(RESIZE, values)
    return row[0]
