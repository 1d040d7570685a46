"""A control plane for device tests, with helpers to administer and inspect it."""

import asyncio
import json
import socket
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, TypeVar
from uuid import uuid4

from loops import in_thread

from fleet import as_owner, local_operator
from outgoing import signing_key, wish
from postseal.database.access import Access
from postseal.database.pool import Database, Part
from postseal.database.transaction import Connection
from postseal.delivery.enqueue import Enqueued, Outbox
from postseal.device import Device
from postseal.device.enrolment import enrol
from postseal.device.home import Home
from postseal.http.server import bind, listening
from postseal.registry import keys
from postseal.registry.devices import (
    DeviceName,
    NewInvitation,
    invite_device,
    retire_device,
)
from postseal.registry.keys import KeyName
from postseal.registry.operation import Operator, Request
from postseal.registry.signing_keys import PemFolder
from postseal.registry.streams import NewFloor, raise_floor
from postseal.service.compose import running_service
from postseal.settings import Settings
from postseal.wire.payload import NO_KINDS

T = TypeVar("T")
Opened = Callable[..., Device]
"""Opens a home, with the options of a Device."""

PROJECT = "apollo"
BOOT_ID = "0190d3a4-7b7c-7cc1-8e5b-0123456789ab"


def beat(number: int) -> dict[str, Any]:
    """Return distinguishable heartbeat data."""
    return {"bootId": BOOT_ID, "uptimeMs": number, "queueDepth": 0}


@dataclass(frozen=True, slots=True)
class Plane:
    """A running service and the tenant of one test."""

    access: Access = field(repr=False)
    url: str
    signing: Path
    tenant: str = "acme"

    def with_tenant(self, *projects: str, signs: bool = True) -> "Plane":
        """Return a copy with a new tenant that has these projects."""
        tenant = f"tenant-{uuid4()}"
        with as_owner(self.access) as owner:
            owner.execute("INSERT INTO tenants VALUES (%s)", [tenant])
            for project in projects or (PROJECT,):
                owner.execute("INSERT INTO projects VALUES (%s, %s)", [tenant, project])
        plane = replace(self, tenant=tenant)
        if signs:
            plane.create_signing_key()
        return plane

    def create_signing_key(self) -> None:
        """Create a signing key for the tenant."""
        signing_key(self.access, self.signing, self.tenant)

    def act(self, work: Callable[[Connection], Awaitable[T]]) -> T:
        """Run an administrative action in one transaction."""

        async def run() -> T:
            async with Database(self.access.of(Part.ADMIN), prepare=False) as database:
                return await database.transact(work, tenant=None)

        return asyncio.run(run())

    def operate(self, operation: Callable[[Operator, Any], Awaitable[T]], request: Request) -> T:
        """Run an operation on the tenant."""

        async def run() -> T:
            async with Database(self.access.of(Part.ADMIN), prepare=False) as database:
                return await operation(local_operator(database, self.tenant), request)

        return asyncio.run(run())

    def invite(self, name: str, *projects: str, adds_key: bool = False) -> str:
        """A one-time code."""
        wanted = projects or (PROJECT,)
        return self.operate(invite_device, NewInvitation(name, list(wanted), adds_key=adds_key)).code

    def enrol(self, home: Path, name: str, *projects: str, adds_key: bool = False, url: str | None = None) -> None:
        """Enrol a home directory as the given device."""
        place = Home(home)
        code = self.invite(name, *projects, adds_key=adds_key)
        enrol(place, url=url or self.url, tenant=self.tenant, device=name, code=code)

    def retire(self, name: str) -> None:
        """Retire a device."""
        self.operate(retire_device, DeviceName(name))

    def revoke_key(self, keyid: str) -> None:
        """Revoke a device's key."""
        self.operate(keys.revoke_key, KeyName(keyid))

    def raise_floor(self, name: str, floor: int, *, force: bool = False) -> None:
        """Raise a stream's replay floor to close its gaps."""
        self.operate(raise_floor, NewFloor(PROJECT, name, floor, "test", force))

    def deliver(self, name: str, count: int = 1, **members: Any) -> list[Enqueued]:
        """Publish deliveries for a device."""

        async def run() -> list[Any]:
            async with Database(self.access.of(Part.DELIVERY), prepare=False) as database:
                outbox = Outbox(database, PemFolder(self.signing), kinds=NO_KINDS, attempt_limit=8)
                return await outbox.enqueue(
                    self.tenant, PROJECT, [wish(name, **members) for _ in range(count)], "operator-1"
                )

        return asyncio.run(run())

    def states(self, name: str) -> list[str]:
        """Return the states of a device's deliveries, by sequence."""
        with as_owner(self.access) as owner:
            rows = owner.execute(
                "SELECT coalesce(s.state, 'pending') FROM deliveries d JOIN destinations t USING (tenant, stream)"
                " LEFT JOIN settlements s USING (tenant, stream, sequence)"
                " WHERE tenant = %s AND t.destination = %s ORDER BY sequence",
                [self.tenant, name],
            ).fetchall()
        return [state for (state,) in rows]

    def retained(self, name: str, project: str = PROJECT) -> dict[int, dict[str, Any]]:
        """The payloads of a device's stream, by sequence."""
        with as_owner(self.access) as owner:
            rows = owner.execute(
                "SELECT p.sequence, p.payload FROM payloads p JOIN streams s USING (tenant, stream)"
                " WHERE (tenant, s.project, s.producer) = (%s, %s, %s) ORDER BY p.sequence",
                [self.tenant, project, name],
            ).fetchall()
        return {sequence: json.loads(payload) for sequence, payload in rows}

    def cursor(self, name: str, project: str = PROJECT) -> tuple[int, int]:
        """How far a stream is contiguous, and its highest sequence."""
        with as_owner(self.access) as owner:
            row = owner.execute(
                "SELECT contiguous, highest FROM streams WHERE (tenant, project, producer) = (%s, %s, %s)",
                [self.tenant, project, name],
            ).fetchone()
        assert row is not None
        return row[0], row[1]


@contextmanager
def running_plane(access: Access, folder: Path, *, port: int = 0, **settings: Any) -> Generator[Plane]:
    """A service that signs with the keys in `folder`."""
    keys = {"signing_keys_dir": str(folder / "signing"), "deployment_key_file": str(folder / "deployment.key")}
    listener = bind("127.0.0.1", port)
    address = f"http://127.0.0.1:{listener.getsockname()[1]}"
    with listener, in_thread(_serving(access, Settings(**(keys | settings)), listener)):
        yield Plane(access, address, folder / "signing")


@asynccontextmanager
async def _serving(access: Access, settings: Settings, listener: socket.socket) -> AsyncGenerator[None]:
    async with running_service(settings, access) as service, listening(service, listener):
        yield


def require_once(plane: Plane, device: Device, name: str, sent: dict[str, int]) -> None:
    """Assert that each event of `sent` (id to number) is retained once or rejected.

    Only gap fillers are retained besides them. Numbers increase with the sequences, which have no gap.
    """
    rejected = {entry.number for entry in device.outbox.entries("rejected", limit=1000)}
    kept = plane.retained(name)
    assert list(kept) == list(range(1, len(kept) + 1))
    assert plane.cursor(name) == (len(kept), len(kept))
    said = [payload for payload in kept.values() if payload["data"]["uptimeMs"]]
    assert len(said) + len(rejected) == len(sent)
    assert len(kept) == len(sent)
    numbers = [payload["data"]["uptimeMs"] for payload in said]
    assert numbers == sorted(numbers)
    assert {payload["eventId"]: payload["data"]["uptimeMs"] for payload in said}.items() <= sent.items()
