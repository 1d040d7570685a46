"""Webhooks: subscriptions that the service pushes to a URL. `pusher` sends the batches.

A webhook is its subscription's only reader. Its secrets are stored and rotated like a destination's secrets.
"""

from contextlib import suppress
from typing import Annotated, Final, Literal, LiteralString

from msgspec import UNSET, Meta, Struct, UnsetType, field

from postseal.database.transaction import SET_PLANS
from postseal.delivery import destinations
from postseal.delivery.destination_secrets import (
    NewSecrets,
    Overlap,
    Schemes,
    add_secrets,
    expand_schemes,
    replace_secrets,
    secret_ids,
    secrets_view,
)
from postseal.delivery.destinations import Url
from postseal.delivery.pending import DueNow, admin_paths
from postseal.errors import AdminError, Reason
from postseal.feed import subscriptions
from postseal.feed.events import KindFilter
from postseal.feed.subscriptions import NAMED, OptionalTarget, SubscriptionName, SubscriptionQuery, SubscriptionSettings
from postseal.registry.feed import FeedKey
from postseal.registry.fields import DeviceFilter, ProjectFilter, Request, Result, doc
from postseal.registry.operation import Document, Operator, View, operation

PATH: Final = "/v1/admin/projects/{project}/webhooks"

Format = Literal["json", "cloudevents"]
BatchSize = Annotated[int, Meta(ge=1, le=1000)]


class NewWebhook(SubscriptionName):
    """A webhook to create. `from` is refused if the subscription exists."""

    url: Annotated[Url, doc("The receiver's URL.", option="--webhook-url")]
    start: OptionalTarget = field(name="from", default=None)
    device: DeviceFilter = None
    kind: KindFilter = None
    format: Annotated[Format, doc("The format of a batch.")] = "json"
    envelopes: Annotated[bool, doc("Include the signed envelopes.")] = False
    max_items: Annotated[BatchSize, doc("Maximum items per batch.", metavar="N")] = 100
    scheme: Annotated[Schemes, doc("Sign with a shared secret (v1) or a key pair (v1a).")] = "v1"


INSERT: LiteralString = """
INSERT INTO webhooks (tenant, project, subscription, url, format, envelopes, max_items, batch_items)
VALUES (%(tenant)s, %(project)s, %(subscription)s, %(url)s, %(format)s, %(envelopes)s, %(max_items)s, %(max_items)s)
ON CONFLICT DO NOTHING
"""
FENCE_READER: LiteralString = "UPDATE subscription_cursors s SET reader = gen_random_uuid()"
LOCK: LiteralString = """
SELECT stream FROM webhooks WHERE tenant = %s AND project = %s AND subscription = %s FOR NO KEY UPDATE
"""


class _WebhookMissing(AdminError):
    """The webhook does not exist, or was just deleted."""


async def _lock(operator: Operator, name: SubscriptionName) -> int:
    await operator.execute(subscriptions.LOCK, name)
    row = await (await operator.connection.execute(LOCK, (operator.tenant, name.project, name.subscription))).fetchone()
    if row is None:
        problem = f"there is no webhook {name.subscription!r}: see `postseal webhook list`"
        raise _WebhookMissing(Reason.NOT_FOUND, problem)
    return row[0]


class CreatedWebhook(NewSecrets):
    """New secrets, shown only once. `warning` names a device or a kind in the filter that does not exist yet."""

    warning: str | UnsetType = UNSET


def _view(created: Document) -> View:
    return [secrets_view(created), {"warning": created["warning"]}] if "warning" in created else secrets_view(created)


@operation(
    "POST",
    PATH,
    status=201,
    errors=[Reason.CONFLICT, Reason.POSITION_LOST],
    command="webhook create TENANT PROJECT SUBSCRIPTION",
    show=_view,
)
async def create_webhook(operator: Operator, request: NewWebhook) -> CreatedWebhook:
    """Push a subscription to a URL. The secrets are shown only once.

    The webhook replaces the reader of an existing subscription, which must have one partition and the given filters.
    """
    destinations.require_valid_url(operator, request.url)
    feed, name = FeedKey(operator.tenant, request.project), request.subscription
    settings = SubscriptionSettings(start=request.start or "start", device=request.device, kind=request.kind)
    is_locked = await operator.execute(subscriptions.LOCK, request)
    if is_locked and (existing := await subscriptions.describe(operator.connection, feed, name)).partitions > 1:
        problem = f"subscription {name!r} has {existing.partitions} partitions, but a webhook reads only one"
        advice = f"choose another name, and start after position {min(existing.positions)}"
        raise AdminError(Reason.CONFLICT, f"{problem}: {advice}")
    found, is_new = await subscriptions.ensure(operator.connection, feed, name, settings, account=operator.account)
    if not (is_locked or is_new):
        raise AdminError(Reason.CONFLICT, f"another caller has just created subscription {name!r}: try again")
    if not await operator.execute(INSERT, request):
        raise AdminError(Reason.CONFLICT, f"subscription {name!r} has a webhook: use `postseal webhook change`")
    if request.start is not None and not is_new:
        advice = "omit the start position, and move the subscription with `postseal subscription seek`"
        raise AdminError(Reason.CONFLICT, f"subscription {name!r} exists at position {found.positions[0]}: {advice}")
    await operator.execute(FENCE_READER + NAMED, request)
    secrets = await add_secrets(operator, await _lock(operator, request), expand_schemes(request.scheme))
    position = found.positions[0]
    if not is_new:
        operator.warnings.add(
            f"the webhook takes over subscription {name!r} at position {position}, and stops any reader. To undo this, "
            "delete the webhook, and return to that position with `postseal subscription seek`"
        )
    # A URL can contain a token, so no audit event has it.
    await operator.audit(
        "webhook.create", feed.project, subscription=name, position=position, secrets=secret_ids(secrets)
    )
    return CreatedWebhook(secrets, await subscriptions.describe_unknown_names(operator, found))


class Webhook(Result):
    """A webhook with its lag and health. The receiver has accepted everything up to `position`.

    `batchItems` is below `maxItems` after a 413 or repeated failures. `failures` counts the attempts since the last
    success, new URL or `send-now`, except after database faults. `failedPosition` is set if the last failed batch had
    a single item, and neither a rate limit nor the connection explains the failure. A seek to it skips only that item.
    """

    project: str
    subscription: str
    url: str
    format: Format
    envelopes: bool
    max_items: int
    batch_items: int
    position: int
    lag: int
    behind_since_ms: int | None
    failures: int
    failing_since_ms: int | None
    last_code: str | None
    last_status: int | None
    failed_position: int | None
    retry_at_ms: int | None
    last_success_at_ms: int | None


class WebhookList(Result):
    """Webhooks, ordered by project and subscription. `next` is the `after` of the next page, or null at the end."""

    items: list[Webhook]
    next: str | None


# A webhook without lag shows no failure. After a seek to the head, no request would be sent that could clear it.
# A seek replaces the cursor's token. Other items may then come before `failed_position`, so the list hides it.
LIST: LiteralString = """
SELECT project, subscription, url, format, envelopes, max_items, batch_items, positions[1] AS position, lag,
       behind_since, last_success_at, CASE WHEN lag > 0 THEN failures ELSE 0 END AS failures, failure.*
FROM webhooks JOIN ({subscriptions}) AS described USING (project, subscription)
LEFT JOIN LATERAL (
    SELECT failing_since, last_code, last_status, retry_at,
           CASE WHEN token = (
               SELECT reader FROM subscription_cursors c
               WHERE (c.tenant, c.project, c.subscription) = (webhooks.tenant, webhooks.project, webhooks.subscription)
               LIMIT 1
           ) THEN failed_position END AS failed_position
    WHERE lag > 0
) AS failure ON true
WHERE tenant = %(tenant)s
ORDER BY project, subscription LIMIT %(limit)s
""".replace("{subscriptions}", subscriptions.MATCHING)


@operation(
    "GET",
    PATH,
    "/v1/admin/webhooks",
    checks_projects=True,
    command="webhook list TENANT [PROJECT]",
    columns=(
        *("project", "subscription", "position", "lag"),
        *("failingSinceMs", "lastCode", "lastStatus", "failedPosition", "retryAtMs"),
    ),
)
async def list_webhooks(operator: Operator, request: SubscriptionQuery) -> WebhookList:
    """List webhooks with their lag and health."""
    await operator.execute(f"SELECT {SET_PLANS}")
    items = await operator.fetch(Webhook, LIST, request)
    cursor = f"{items[-1].project}:{items[-1].subscription}" if len(items) == request.limit else None
    return WebhookList(items, cursor)


class WebhookChange(SubscriptionName):
    """A new URL, a new batch size, or both."""

    url: Annotated[Url | None, doc("The receiver's URL.", option="--webhook-url")] = None
    max_items: Annotated[BatchSize | None, doc("Maximum items per batch.", metavar="N")] = None

    def __post_init__(self) -> None:
        if self.url is None and self.max_items is None:
            raise ValueError("nothing to change: give the receiver's url or the maximum of items")


RESIZE: LiteralString = """
UPDATE webhooks SET max_items = %(max_items)s::integer, batch_items = %(max_items)s::integer, too_large_at = NULL
WHERE tenant = %(tenant)s AND stream = %(stream)s AND max_items <> %(max_items)s::integer
"""
RETRY_NOW: LiteralString = """
UPDATE webhooks SET url = coalesce(%(url)s::text, url), too_large_at = NULL, retry_at = NULL, failures = 0, slowness = 0
WHERE tenant = %(tenant)s AND stream = %(stream)s
"""


@operation(
    "POST",
    PATH + "/{subscription}/change",
    command="webhook change TENANT PROJECT SUBSCRIPTION",
    show="webhook {subscription} is changed",
)
async def change_webhook(operator: Operator, request: WebhookChange) -> None:
    """Change a webhook's URL or batch size. A new URL ends a pause or a backoff."""
    if request.url:
        destinations.require_valid_url(operator, request.url)
    stream = await _lock(operator, request)
    await operator.execute(RESIZE, request, stream=stream)
    has_new_url = bool(await operator.execute(RETRY_NOW + "AND url <> %(url)s::text", request, stream=stream))
    detail = {"subscription": request.subscription, "newUrl": has_new_url, "maxItems": request.max_items}
    await operator.audit("webhook.change", request.project, **detail)


@operation(
    "POST",
    PATH + "/{subscription}/send-now",
    command="webhook send-now TENANT PROJECT SUBSCRIPTION...",
    show="webhook {subscription} is due now",
)
async def send_webhook_now(operator: Operator, request: SubscriptionName) -> None:
    """Retry a webhook now, and restart its backoff. After a worker has crashed, its lease must end first."""
    await operator.execute(RETRY_NOW, stream=await _lock(operator, request), url=None)
    await operator.audit("webhook.send-now", request.project, subscription=request.subscription)


class FailingWebhooks(Request):
    """The failing webhooks of one project, or of all."""

    project: ProjectFilter = None


class _Failing(Struct):
    tenant: str
    project: str
    subscription: str


FIND_FAILING: LiteralString = """
SELECT tenant, project, subscription FROM webhooks
WHERE (retry_at IS NOT NULL OR failures > 0) AND (%(tenant)s::text IS NULL OR tenant = %(tenant)s)
  AND (%(project)s::text IS NULL OR project = %(project)s)
  AND (%(allowed_projects)s::text[] IS NULL OR project = ANY (%(allowed_projects)s))
ORDER BY tenant, project, subscription
"""


@operation(
    "POST",
    *admin_paths("webhooks/send-now"),
    checks_projects=True,
    atomic=False,
    resumable=True,
    command="webhook send-now [TENANT] [PROJECT] --all",
    show="{dueNow} due now",
)
async def send_all_webhooks_now(operator: Operator, request: FailingWebhooks) -> DueNow:
    """Retry all failing webhooks now."""
    due, fenced = 0, await operator.transact(Operator.find_fenced)
    for each in await operator.transact(Operator.fetch, _Failing, FIND_FAILING, request):
        if each.tenant in fenced or operator.has_timed_out(each.tenant, each.project):
            continue
        name = SubscriptionName(each.project, each.subscription)
        with operator.skip_if_blocked(each.tenant, each.project), suppress(_WebhookMissing):
            await operator.for_tenant(each.tenant).transact(send_webhook_now.function, name)
            due += 1
    return DueNow(due)


class WebhookRotation(SubscriptionName):
    """The webhook whose secrets to replace."""

    overlap_s: Overlap = 86_400


@operation(
    "POST",
    PATH + "/{subscription}/rotate-secret",
    errors=[Reason.CONFLICT],
    command="webhook rotate-secret TENANT PROJECT SUBSCRIPTION",
    show=secrets_view,
)
async def rotate_webhook_secret(operator: Operator, request: WebhookRotation) -> NewSecrets:
    """Create new secrets, shown only once. During the overlap, the old secrets also sign each request."""
    secrets = await replace_secrets(operator, await _lock(operator, request), None, request.overlap_s)
    detail = {"secrets": secret_ids(secrets), "overlapSeconds": request.overlap_s}
    await operator.audit("webhook.rotate-secret", request.project, subscription=request.subscription, **detail)
    return NewSecrets(secrets)


@operation(
    "POST",
    PATH + "/{subscription}/delete",
    command="webhook delete TENANT PROJECT SUBSCRIPTION...",
    confirm="Stop pushing subscription {subscription} and delete its secrets?",
    show="webhook {subscription} is deleted; the subscription keeps its position. "
    "If no consumer will read the subscription, remove it with `postseal subscription delete` to avoid an alert",
)
async def delete_webhook(operator: Operator, request: SubscriptionName) -> None:
    """Stop pushing a subscription. The subscription keeps its position, and a consumer can claim it."""
    await _lock(operator, request)
    await operator.execute(subscriptions.DELETE_WEBHOOK, request)
    await operator.audit("webhook.delete", request.project, subscription=request.subscription)
