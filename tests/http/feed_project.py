"""A project to which a test sends events, and whose feed it reads over HTTP."""

import json
from dataclasses import dataclass
from typing import Any
from uuid import uuid4

from raw_http import Answer, get, post_batch, request
from served import Site

from fleet import Device, as_owner, enrol, issue

TASK = {"kind": "task-status", "taskId": str(uuid4()), "attempt": 1, "status": "running", "progress": 1}


@dataclass
class Project:
    """Project apollo of a new tenant, with devices a and b."""

    site: Site
    a: Device
    b: Device
    consumer: str
    operator: str

    @classmethod
    def create(cls, site: Site) -> Project:
        """Enrol the devices and issue the credentials."""
        tenant = uuid4().hex
        devices = [enrol(site.access, name, tenant=tenant) for name in "ab"]
        return cls(
            site,
            *devices,
            *(issue(site.access, tenant, None, ["apollo"], role).reveal() for role in ("consumer", "operator")),
        )

    def send(self, device: Device, *sequences: int, **changes: Any) -> list[bytes]:
        """Send a batch and return its envelopes."""
        bodies = [device.envelope(sequence, **changes) for sequence in sequences]
        assert all(
            "outcome" in line for line in self.site.ask(post_batch(device.token.reveal(), b"\n".join(bodies))).lines
        )
        return bodies

    def get(self, path: str, **headers: str) -> Answer:
        """Read as the consumer."""
        return self.site.ask(get(f"/v1/projects/apollo/{path}", self.consumer, **headers))

    def call(self, action: str = "", name: str = "billing", **body: Any) -> Answer:
        """Create a subscription, or post an action to it."""
        method, path = "POST" if action else "PUT", f"/v1/projects/apollo/subscriptions/{name}{action}"
        return self.site.ask(
            request(method, path, json.dumps(body).encode(), credential=self.consumer, content_type="application/json")
        )

    def operate(self, path: str, **body: Any) -> None:
        """Run an operation, which must succeed."""
        raw = json.dumps(body).encode() if body else None
        answer = self.site.ask(
            request("POST", f"/v1/admin/{path}", raw, credential=self.operator, content_type="application/json")
        )
        assert answer.status < 300, answer.body

    def read(self, query: str = "") -> list[str]:
        """Follow the pages to the head."""
        page, items = {"next": 0, "check": "", "head": None}, []
        while page["next"] != page["head"]:
            page = self.get(f"events?after={page['next']}&check={page['check']}&{query}").document
            items += summarise(page)
        return items

    def sql(self, statement: str) -> None:
        """Run a statement whose parameter is the tenant."""
        with as_owner(self.site.access) as owner:
            owner.execute(statement.encode(), [self.a.tenant])


def summarise(page: dict[str, Any]) -> list[str]:
    """Write each item as `position:device sequence`, with its type unless it is an event."""
    return [
        f"{item['position']}:{item.get('device', '')}{item.get('sequence', '')}"
        + ("" if item["type"] == "event" else f" {item['type']} {item.get('lastSequence', '')}".rstrip())
        for item in page["items"]
    ]
