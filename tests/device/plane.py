"""A control plane for device tests, with helpers to administer and inspect it."""

import asyncio
import json
import socket
import subprocess
import sys
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    ExitStack,
    asynccontextmanager,
    contextmanager,
)
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from anyio.from_thread import BlockingPortal, start_blocking_portal

from fleet import as_owner, local_operator
from outgoing import delivery_request, signing_key
from postseal.database.access import Access
from postseal.database.pool import Database, Part
from postseal.delivery.enqueue import Enqueued, Outbox
from postseal.delivery.retirement import retire_device
from postseal.device import Device
from postseal.device.enrolment import enrol
from postseal.device.storage import repair
from postseal.device.storage.database import create
from postseal.device.storage.home import Home
from postseal.device.storage.store import Store
from postseal.http.server import bind, listening
from postseal.ingest import commit
from postseal.registry import keys
from postseal.registry.devices import DeviceName, NewInvitation, invite_device
from postseal.registry.fields import Request
from postseal.registry.keys import KeyName
from postseal.registry.operation import Operator
from postseal.registry.signing_keys import PemFolder
from postseal.registry.streams import NewFloor, raise_floor
from postseal.service.compose import running_service
from postseal.settings import Settings
from postseal.wire.payload import NO_KINDS

Opened = Callable[..., Device]
"""Opens a home, with the options of a Device."""
NewThreads = Callable[[], list[threading.Thread]]

PROJECT = "apollo"
WINDOW = 64  # With the fixture `small_window`.
BOOT_ID = "0190d3a4-7b7c-7cc1-8e5b-0123456789ab"


def beat(number: int) -> dict[str, Any]:
    """Return distinguishable heartbeat data."""
    return {"bootId": BOOT_ID, "uptimeMs": number, "queueDepth": 0}


def send(device: Device, *numbers: int, **options: Any) -> dict[str, int]:
    """Send heartbeats with these numbers, and return the numbers by event id."""
    return {device.send("heartbeat", beat(n), **options).event_id: n for n in numbers}


def pending(device: Device) -> list[int]:
    """Return the numbers of the pending heartbeats."""
    return [entry.data["uptimeMs"] for entry in device.outbox.entries("pending", limit=1_000)]


def set_url(device: Device, url: str) -> None:
    """Point the device at another URL."""
    device._store.write("UPDATE device SET url = ?", url)


def set_window(monkeypatch: pytest.MonkeyPatch, window: int) -> None:
    """Change the window of the running service."""
    decide = commit.decide
    monkeypatch.setattr(commit, "decide", lambda cursor, **facts: decide(cursor, **facts | {"window": window}))


def open_store(home: Path) -> Store:
    """Open only the database of a home."""
    return Store(home / "device.db")


def rebuild(file: Path) -> None:
    """Repair a database, even if no read would find its damage."""
    repair.rebuild(file, create, keeps_acknowledged=True)


def program(home: Path, code: str) -> list[str]:
    """Return the command that runs `code` with the names `home` and `send(device, number)`."""
    prelude = f"""
import gc, os, signal, sys, time
gc.disable()  # Scanning the modules, also at the exit, takes longer than most programs.
from postseal.device import Device, HomeUnusable
gc.freeze()
gc.enable()
home = {str(home)!r}
def send(device, number, **options):
    device.send("heartbeat", dict({beat(0)}, uptimeMs=number), **options)
"""
    return [sys.executable, "-c", prelude + code]


def run_program(home: Path, code: str, exit_code: int = 0, **options: Any) -> str:
    """Run `program` to its end, and return its output."""
    done = subprocess.run(program(home, code), check=False, capture_output=True, text=True, **options)
    assert done.returncode == exit_code, done.stderr
    return done.stdout


@contextmanager
def in_thread[T](server: AbstractAsyncContextManager[T]) -> Generator[T]:
    """Enter `server` in the event loop of another thread."""
    with (
        start_blocking_portal(backend_options={"use_uvloop": True}) as portal,
        portal.wrap_async_context_manager(server) as value,
    ):
        yield value


@dataclass(frozen=True, slots=True)
class Pools:
    """Open pools for a test's own operations. A new session costs more than most operations."""

    portal: BlockingPortal
    by_part: dict[Part, Database]


@contextmanager
def open_pools(access: Access) -> Generator[Pools]:
    """Keep the pools that a Plane uses open in another thread."""
    with start_blocking_portal() as portal, ExitStack() as stack:
        pools = {part: Database(access.of(part), prepare=False) for part in (Part.ADMIN, Part.DELIVERY)}
        for database in pools.values():
            stack.enter_context(portal.wrap_async_context_manager(database))
        yield Pools(portal, pools)


@dataclass(frozen=True, slots=True)
class Plane:
    """A running service and the tenant of one test."""

    access: Access = field(repr=False)
    url: str
    signing: Path
    tenant: str = "acme"
    pools: Pools | None = field(default=None, repr=False)

    def with_tenant(self, *projects: str, signs: bool = True) -> Plane:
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

    def _run[T](self, part: Part, work: Callable[[Database], Awaitable[T]]) -> T:
        if self.pools:
            return self.pools.portal.call(work, self.pools.by_part[part])

        async def run() -> T:
            async with Database(self.access.of(part), prepare=False) as database:
                return await work(database)

        return asyncio.run(run())

    def operate[T](self, operation: Callable[[Operator, Any], Awaitable[T]], request: Request) -> T:
        """Run an operation on the tenant."""
        return self._run(Part.ADMIN, lambda database: operation(local_operator(database, self.tenant), request))

    def invite(self, name: str, *projects: str, adds_key: bool = False) -> str:
        """A one-time code."""
        wanted = projects or (PROJECT,)
        return self.operate(invite_device, NewInvitation(name, list(wanted), adds_key=adds_key)).code

    def enrol(self, home: Path, name: str, *projects: str, adds_key: bool = False, url: str | None = None) -> None:
        """Enrol a home directory as the given device."""
        code = self.invite(name, *projects, adds_key=adds_key)
        enrol(Home(home), url=url or self.url, tenant=self.tenant, device=name, code=code)

    def retire(self, name: str) -> None:
        """Retire a device."""
        self.operate(retire_device, DeviceName(name))

    def revoke_key(self, keyid: str) -> None:
        """Revoke a device's key."""
        self.operate(keys.revoke_key, KeyName(keyid))

    def raise_floor(self, name: str, floor: int, *, force: bool = False) -> None:
        """Raise a stream's replay floor to close its gaps."""
        self.operate(raise_floor, NewFloor(PROJECT, name, floor, "test", force))

    def deliver(self, name: str, count: int = 1, project: str = PROJECT, **members: Any) -> list[Enqueued]:
        """Publish deliveries for a device."""

        async def enqueue(database: Database) -> list[Any]:
            outbox = Outbox(database, PemFolder(self.signing), kinds=NO_KINDS, attempt_limit=8)
            return await outbox.enqueue(
                self.tenant, project, [delivery_request(name, **members) for _ in range(count)], "operator-1"
            )

        return self._run(Part.DELIVERY, enqueue)

    def query(self, statement: str, *values: object) -> list[Any]:
        """Run a statement whose first parameter is the tenant, and return its rows."""
        with as_owner(self.access) as owner:
            cursor = owner.execute(statement.encode(), [self.tenant, *values])
            return [] if cursor.description is None else cursor.fetchall()

    def make_due(self) -> None:
        """Make all deliveries claimable now, including leased ones."""
        self.query("UPDATE queue SET due_at = clock_timestamp() WHERE tenant = %s")

    def states(self, name: str) -> list[str]:
        """Return the states of a device's deliveries, by sequence."""
        select = """
            SELECT coalesce(s.state, 'pending') FROM deliveries d JOIN destinations t USING (tenant, stream)
            LEFT JOIN settlements s USING (tenant, stream, sequence)
            WHERE tenant = %s AND t.destination = %s ORDER BY sequence"""
        return [state for [state] in self.query(select, name)]

    def retained(self, name: str, project: str = PROJECT) -> dict[int, dict[str, Any]]:
        """Return the payloads of a device's stream, by sequence."""
        select = """
            SELECT p.sequence, p.payload FROM payloads p JOIN streams s USING (tenant, stream)
            WHERE (tenant, s.project, s.producer) = (%s, %s, %s) ORDER BY p.sequence"""
        return {sequence: json.loads(payload) for sequence, payload in self.query(select, project, name)}

    def numbers(self, name: str) -> list[int]:
        """Return the numbers of a device's heartbeats, by sequence. A filler has 0."""
        events = [payload["data"] for payload in self.retained(name).values()]
        return [event["uptimeMs"] for event in events if event["kind"] != "command-result"]

    def cursor(self, name: str, project: str = PROJECT) -> tuple[int, int]:
        """Return how far a stream is contiguous, and its highest sequence."""
        select = "SELECT contiguous, highest FROM streams WHERE (tenant, project, producer) = (%s, %s, %s)"
        return self.query(select, project, name)[0]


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

    Only fillers and results are retained besides them. Numbers increase with the sequences, which have no gap.
    """
    rejected = {entry.number for entry in device.outbox.entries("rejected", limit=1000)}
    kept = plane.retained(name)
    assert list(kept) == list(range(1, len(kept) + 1))
    assert plane.cursor(name) == (len(kept), len(kept))
    kept = {sequence: each for sequence, each in kept.items() if each["data"]["kind"] != "command-result"}
    events = [payload for payload in kept.values() if payload["data"]["uptimeMs"]]
    assert len(events) + len(rejected) == len(sent)
    assert len(kept) == len(sent)
    numbers = [payload["data"]["uptimeMs"] for payload in events]
    assert numbers == sorted(numbers)
    assert {payload["eventId"]: payload["data"]["uptimeMs"] for payload in events}.items() <= sent.items()


def problems(device: Device) -> dict[str, str]:
    """The codes of the device's conditions, by subject."""
    return {condition.subject: condition.code for condition in device.status().conditions}


Running = Callable[[Access], AbstractContextManager[Plane]]
"""Starts the service on a database."""
