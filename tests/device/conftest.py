"""Device fixtures: one service per module and one tenant per test."""

import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
from commanding import credential
from plane import PROJECT, WINDOW, NewThreads, Opened, Plane, Running, open_pools, running_plane, set_window

from certificates import make_authority
from fleet import as_owner
from postseal.consumer import Commands
from postseal.database.access import Access
from postseal.delivery.destinations import DestinationChange, change_destination
from postseal.device import Device, background, client, status, system
from postseal.device.network import http
from postseal.device.receiving import claims, settlements
from postseal.device.sending import batches, sender, sync
from postseal.http import device as web_device
from postseal.limits import Rate
from postseal.registry import enrolment


@pytest.fixture(scope="module")
def service(lasting_access: Access, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Plane]:
    """A service with a relaxed key rotation limit, which other modules must not share."""
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(web_device, "RATE", Rate(per_s=1e6, burst=10**6))
        patched.setattr(enrolment, "MAX_KEYS", 10**6)
        with (
            running_plane(lasting_access, tmp_path_factory.mktemp("keys")) as plane,
            open_pools(lasting_access) as pools,
        ):
            yield replace(plane, pools=pools)


@pytest.fixture
def projects(request: pytest.FixtureRequest) -> tuple[str, ...]:
    """The test module's `PROJECTS`. Without them, the tenant and `sensor` have only the default project."""
    return getattr(request.module, "PROJECTS", ())


@pytest.fixture
def plane(service: Plane, projects: tuple[str, ...]) -> Plane:
    """A separate tenant for this test."""
    return service.with_tenant(*projects)


@pytest.fixture
def late_results(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the service repeat answered commands, as it does if a result arrives just after the claim."""
    monkeypatch.setattr("postseal.delivery.pull.find_answered", AsyncMock(return_value={}))


@pytest.fixture(autouse=True)
def timing(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make devices retry immediately after a failure, and keep a slow machine from changing their behaviour."""
    monkeypatch.setattr(status, "MAX_SKEW_S", 600)
    monkeypatch.setattr(background, "FIRST_CLAIM_WAIT_S", 0.0)
    monkeypatch.setattr(client, "UPLOAD_POLL_S", 600.0)
    monkeypatch.setattr(settlements, "SLOW_SETTLEMENT_S", 600.0)
    monkeypatch.setattr(batches, "FAST_BATCH_S", 600.0)
    monkeypatch.setattr(batches, "MAX_QUEUE_S", 600.0)
    monkeypatch.setattr(sync, "ROUND_S", 600.0)
    monkeypatch.setattr(sender, "LATER_EVENTS_S", 600.0)
    monkeypatch.setattr("postseal.device.enrolment.OUTAGE_WAIT_S", 0.0)
    monkeypatch.setattr(http, "FIRST_PAUSE_S", 0.002)
    monkeypatch.setattr(http, "LIMIT_WAIT_S", 0.0)
    monkeypatch.setattr(http, "NOTABLE_DELAY_S", 600.0)
    monkeypatch.setattr(http, "REFUSAL_PAUSE_S", 0.0)


@pytest.fixture(autouse=True)
def no_quota_probe(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip the search for a quota in this process. On a RAM disk, it clears 16 MiB for each device."""
    monkeypatch.setattr(system, "probe_room", lambda _folder, _file_bytes, wanted_bytes: wanted_bytes)


@pytest.fixture
def new_threads() -> NewThreads:
    """Lists the clients' threads that this test started. An earlier test may have left one in a lookup or a connect."""
    earlier = set(threading.enumerate())
    return lambda: [thread for thread in threading.enumerate() if thread.name == "postseal" and thread not in earlier]


@pytest.fixture
def opened() -> Iterator[Opened]:
    """Opens devices, which are closed at the end."""
    with ExitStack() as held:
        yield lambda home, **options: held.enter_context(Device(home, **options))


@pytest.fixture
def home(plane: Plane, projects: tuple[str, ...], tmp_path: Path) -> Path:
    """The home of `sensor`."""
    plane.enrol(tmp_path / "home", "sensor", *projects)
    return tmp_path / "home"


@pytest.fixture
def device(home: Path, opened: Opened) -> Device:
    """The device named `sensor`."""
    return opened(home)


@pytest.fixture
def commands(plane: Plane) -> Iterator[Commands]:
    """A sender's client for the default project."""
    with Commands(plane.url, credential(plane), PROJECT) as commands:
        yield commands


@pytest.fixture
def restored(plane: Plane, home: Path) -> Iterator[None]:
    """Record a restore after the enrolment. Other tests share the database, and must not see it."""
    with as_owner(plane.access) as owner:
        owner.execute("INSERT INTO timelines SELECT 1000, server FROM timelines ORDER BY timeline DESC LIMIT 1")
    yield
    with as_owner(plane.access) as owner:
        owner.execute("DELETE FROM timelines WHERE timeline = 1000")


@pytest.fixture
def unordered(plane: Plane, home: Path) -> None:
    """Let `sensor` claim several commands at once, and past a failing one."""
    plane.operate(change_destination, DestinationChange("apollo", "sensor", unordered=True))


@pytest.fixture
def small_window(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shrink the service's window to WINDOW, and keep the device's limits below it."""
    set_window(monkeypatch, WINDOW)
    monkeypatch.setattr(batches, "PROBE_WINDOW", WINDOW - 4)
    monkeypatch.setattr(batches, "BATCH_EVENTS", WINDOW // 3)
    monkeypatch.setattr(sender, "MAX_CONTROLS", 2)


@pytest.fixture
def shared_claim(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let several commands share a device's first claim."""
    monkeypatch.setattr(claims, "FIRST_CLAIM_SIZE", 5)


@pytest.fixture(scope="session")
def example_tls(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, ssl.SSLContext]:
    """An authority's certificate, and a server's context for two.example."""
    authority = make_authority(tmp_path_factory.mktemp("authority"))
    return authority.file, authority.serving("DNS:two.example")


@pytest.fixture
def two_addresses(example_tls: tuple[Path, ssl.SSLContext], monkeypatch: pytest.MonkeyPatch) -> ssl.SSLContext:
    """Resolve two.example and three.example, both with 127.0.0.1 last. Return a server's context for two.example."""
    (certificate, context), resolve = example_tls, socket.getaddrinfo
    hosts = {"two.example": ["127.0.0.2", "127.0.0.1"], "three.example": ["127.0.0.2", "127.0.0.3", "127.0.0.1"]}

    def resolve_to_several(host: str, *arguments: Any, **options: Any) -> list[Any]:
        return [info for each in hosts.get(host, [host]) for info in resolve(each, *arguments, **options)]

    monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
    monkeypatch.setenv("no_proxy", "*")
    monkeypatch.setattr(socket, "getaddrinfo", resolve_to_several)
    return context


@pytest.fixture
def running(tmp_path: Path) -> Iterator[Running]:
    """Starts the service on a database, always at the same address."""
    (tmp_path / "keys").mkdir()
    with socket.socket() as reservation:  # Keeps other processes from taking the port between two starts.
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        yield lambda access: running_plane(access, tmp_path / "keys", port=reservation.getsockname()[1])


@pytest.fixture
def report_every_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    """Remove the pause between the reports of a device."""
    monkeypatch.setattr("postseal.device.report.REPORT_INTERVAL_S", 0.0)
