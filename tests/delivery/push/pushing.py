"""A project with a webhook, and the batches that its receiver got."""

import json
from dataclasses import dataclass
from typing import Any

from receivers import Receiver

from fleet import Device, as_owner
from postseal.database.access import Access
from postseal.feed import webhooks
from postseal.feed.pusher import Pusher
from postseal.registry.operation import Operation, Operator
from postseal.service.compose import Service

PASS_TIME = """
UPDATE webhooks SET retry_at = retry_at - d, leased_until = leased_until - d, claimed_at = claimed_at - d,
                    failing_since = failing_since - d, too_large_at = too_large_at - d
FROM make_interval(secs => %s) AS d
"""


@dataclass
class Project:
    """A service and a pusher, with one device and the subscription billing."""

    access: Access
    service: Service
    pusher: Pusher
    device: Device

    async def send(self, *sequences: int) -> None:
        """Ingest events."""
        for sequence in sequences:
            await self.service.inbox.receive(self.device.inbound(self.device.envelope(sequence)))

    async def run(self, operation: Operation[Any, Any], **fields: Any) -> Any:
        """Run an operation on the subscription."""
        operator = Operator(self.service.admin, self.service.settings, "ada", self.device.tenant)
        name = {"subscription": "billing"} if "subscription" in operation.fields else {}
        return await operation(operator, operation.request_type("apollo", **name, **fields))

    async def create(self, receiver: Receiver, **fields: Any) -> str:
        """Create the webhook and return its secret."""
        return (await self.run(webhooks.create_webhook, url=receiver.url, **fields)).secrets[0].receiver

    async def status(self) -> webhooks.Webhook:
        """Return the webhook's lag and health."""
        return (await self.run(webhooks.list_webhooks)).items[0]

    async def drain(self) -> None:
        """Push until nothing is due."""
        while await self.pusher.once():
            pass

    def pass_time(self, seconds: float) -> None:
        """Move the stored times as if the database's clock had advanced."""
        with as_owner(self.access) as owner:
            owner.execute(PASS_TIME, [seconds])


def positions(receiver: Receiver) -> list[list[int]]:
    """Return the positions in each request."""
    return [[item["position"] for item in json.loads(request.body)["items"]] for request in receiver.requests]


def ids(receiver: Receiver) -> set[str]:
    """Return the ids of the batches."""
    return {request.headers["webhook-id"] for request in receiver.requests}
